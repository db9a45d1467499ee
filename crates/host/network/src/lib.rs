//! The container network. Each instance has a network namespace with its own address. Each node has
//! an additional namespace that routes between them.
//!
//! ```text
//! instance ── veth ─┐ ┌─ the router's namespace ─┐
//! instance ── veth ─┴─┤ routes, nftables, DNS    ├── wg0: WireGuard to the other nodes
//!                     └────────────┬─────────────┘
//!                                eth0: a veth pair or pasta for egress
//! ```
//!
//! The *router* is the process that holds this namespace. It outlives the daemon, which only sends
//! it the changes to its [`Plan`]. As a result, the host's routes and firewall stay almost
//! untouched, several nodes can share a machine, and root is not required. The router leaves DNS
//! and proxying to the *relay*, a confined child process.
//!
//! `rules` defines network isolation and the load balancing of service addresses. `ipv6` provides
//! IPv6 egress. An instance stops receiving connections when the plan withdraws it, when `router`
//! sees its shim exit, or when `links` finds its node unreachable; `conntrack` then deletes its
//! flows. Once the cluster considers the instance lost, `sockets` resets its connections.

mod conntrack;
mod control;
mod delta;
mod dialer;
mod directory;
mod firewall;
mod floating;
mod instance;
mod ipv6;
mod isolation;
mod links;
mod namespace;
mod netlink;
mod plan;
mod protocol;
mod relay;
mod replication;
mod replication_proxy;
mod router;
mod rules;
mod ruleset;
mod sockets;
mod tcp;
mod tunnel;
mod uplink;

pub use control::{Network, NetworkConfig, forwarded_instance, stop_router, tunnel_key};
pub use dialer::{InstanceDialer, open_router_link};
pub use firewall::Firewall;
pub use floating::FloatingIp;
pub use instance::{
    NAME_SERVER, NetworkSpec, RESOLV_CONF, enter_network_namespace, network_owner, read_node_file,
};
pub use isolation::Isolation;
pub use links::Link;
pub use namespace::{Namespaces, run_in_namespace};
pub use plan::{
    Attachment, Peer, Plan, PlannedEndpoint, PlannedInstance, Readiness, SpecPlan, Uplink,
    host_name, replica_name,
};
pub use relay::{RELAY_NAME, name_servers, relay_main};
pub use replication::{ReplicaEndpoint, ReplicationPath};
pub use router::{InstanceLookup, ROUTER_NAME, RunningInstance, router_main};
pub use tcp::CONNECT_TIMEOUT;
pub use uplink::{NetworkMode, NetworkSupport, colliding_route, detect_network_support};
