//! The own network of an instance: a network namespace that all its components share.
//!
//! ```text
//!              ┌─ namespace ─────────────────────────────────┐
//! host port ──▶│ relay ──▶ program ──▶ 127.64.x.y:P ──▶ relay│──▶ an instance that the daemon chooses
//!              │              └──────▶ eth0                  │──▶ veth pair or pasta: the outside
//!              └─────────────────────────────────────────────┘
//! ```
//!
//! The *relay* is a child of the shim with sockets on both sides, so it works while the daemon
//! restarts. All namespaces have the same addresses, and no packet travels between two of them.

mod names;
mod namespace;
mod protocol;
mod relay;
mod spec;

pub use namespace::{NetworkSupport, detect_network_support};
pub use protocol::{Destination, ServiceCall, ServiceListener, ServiceRequest};
pub use spec::DOMAIN;

pub(crate) use namespace::{Namespaces, OwnNetwork, choose_uplink};
pub(crate) use protocol::{Origin, connect};
pub(crate) use relay::relay_main;
pub(crate) use spec::{
    INSTANCE_IP, NAME_FILES, NODE_IP, NetworkSpec, is_private, write_name_files,
};
