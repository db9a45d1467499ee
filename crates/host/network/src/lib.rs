//! The network of containers. Each instance has a network namespace with its own address. Each node has
//! one more namespace, which routes between them.
//!
//! ```text
//! instance ── veth ─┐ ┌─ the router's namespace ─┐
//! instance ── veth ─┴─┤ routes, nftables, DNS    ├── wg0: WireGuard to the other nodes
//!                     └────────────┬─────────────┘
//!                                eth0: a veth pair or pasta to the outside
//! ```
//!
//! The *router* is the process that holds this namespace. It outlives the daemon, which only sends it a
//! new [`Plan`] after each change. So the node's own routes and firewall stay nearly untouched, several
//! nodes can share a machine, and everything works without root too.
//!
//! `rules` says who may call whom, and where a service address leads. `ipv6` is the way out for IPv6. An
//! instance stops getting connections when the plan says so, when `router` sees its shim end, or when `links`
//! loses its node; `conntrack` then ends its flows. When the cluster has given it up, `sockets` ends its calls.

mod conntrack;
mod control;
mod dialer;
mod directory;
mod dns;
mod floating;
mod forward;
mod instance;
mod ipv6;
mod links;
mod mirrors;
mod namespace;
mod netlink;
mod plan;
mod protocol;
mod router;
mod rules;
mod ruleset;
mod sockets;
mod tunnel;
mod uplink;

pub use control::{Network, NetworkConfig, end_router, forwarded_instance, tunnel_key};
pub use dialer::{InstanceDialer, open_router_link};
pub use floating::FloatingIp;
pub use forward::CONNECT_TIME_MAX;
pub use instance::{NetworkSpec, RESOLV_CONF, enter_own_network, network_owner, read_node_file};
pub use links::Link;
pub use mirrors::{MirrorEnd, MirrorPath};
pub use namespace::{Namespaces, within};
pub use plan::{
    DOMAIN, Peer, Plan, PlannedEndpoint, PlannedInstance, Readiness, Release, Uplink, host_name,
};
pub use router::{InstanceLookup, ROUTER_NAME, RunningInstance, router_main};
pub use uplink::{NetworkMode, NetworkSupport, colliding_route, detect_network_support};
