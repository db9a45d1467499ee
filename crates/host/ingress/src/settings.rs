//! Operator-configurable settings, and the limits that protect the ingress and its instances.

use std::net::IpAddr;
use std::num::NonZeroU16;
use std::time::Duration;

use conduct_model::{AddressRange, Cidr, RouteOptions, SortedSet};
use serde::{Deserialize, Serialize};

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Settings {
    /// The clients whose connections must start with a PROXY protocol header.
    pub accept_proxy: Vec<Cidr>,
    /// TCP ports for which the ingress sends a PROXY protocol header to the upstream instances.
    pub send_proxy: SortedSet<NonZeroU16>,
    /// The clients whose `X-Forwarded-*` headers are trusted instead of replaced.
    pub trusted_proxies: Vec<Cidr>,
    /// The `allow` and `basic_auth` rules of all previews, in addition to those of their routes.
    pub preview_access: RouteOptions,
    /// Tells containers from instances on the host network.
    pub container_range: Option<AddressRange>,
    pub access_log: bool,
    /// Port of the status endpoint. It is the same on all nodes, so the ingress also connects to
    /// this port on other nodes to check that they are reachable.
    pub status_port: u16,
    pub limits: Limits,
}

pub(crate) fn is_in(ranges: &[Cidr], ip: IpAddr) -> bool {
    ranges.iter().any(|range| range.contains(ip))
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Limits {
    /// Total memory budget for all connections.
    pub memory_bytes_max: usize,
    /// Buffer memory budget per client address, capped at half of the total budget.
    pub client_bytes_max: usize,
    /// Maximum number of client connections across all ports. Further connections wait in the
    /// listen backlog if none can be evicted.
    pub connections_max: usize,
    /// Maximum number of connections per client address. Further connections are rejected.
    pub per_address_max: usize,
    /// Maximum number of slow operations that one client address may have in progress. A handshake,
    /// header read or upload is slow once it takes longer than `slow_time`.
    pub slow_per_address_max: usize,
    pub slow_time: Duration,
    /// Maximum size of the request line and headers.
    pub head_bytes_max: usize,
    /// Timeout that applies separately to the handshake, the wait for the first request, and
    /// reading each request head.
    pub head_time_max: Duration,
    /// Idle timeout between requests on a client connection. Should exceed the 60 s that load
    /// balancers typically use.
    pub keep_alive_time_max: Duration,
    pub connect_time_max: Duration,
    /// Timeout for the response headers, measured from when the request has been fully sent.
    pub response_timeout: Duration,
    /// How long an instance may go without responding to any pending request before it counts as
    /// hung. A rollout then counts those requests as failed, even if the clients keep waiting.
    pub silence_max: Duration,
    /// Idle timeout between body chunks, in either direction.
    pub content_idle_max: Duration,
    /// Idle timeout for WebSockets, gRPC calls and TCP connections.
    pub tunnel_idle_max: Duration,
    /// How long an idle upstream connection stays in the pool. Shorter than the 5 s keep-alive
    /// timeout of some servers, so that a request does not race with the server closing the
    /// connection.
    pub unused_time_max: Duration,
    /// Maximum number of idle upstream connections per thread and instance.
    pub unused_max: usize,
    /// How long to wait for a removed instance's in-flight requests before reporting the new
    /// routing as applied.
    pub drain_time_max: Duration,
    /// Maximum number of requests queued while an instance is being replaced.
    pub waiting_max: usize,
    /// How long a request stays queued while an instance is being replaced.
    pub waiting_time_max: Duration,
}

impl Limits {
    /// Returns the default limits, with a total memory budget that scales with the machine's
    /// memory.
    pub fn for_machine(memory_bytes: u64) -> Limits {
        const MEMORY_PERCENT: u64 = 4;
        let limits = Limits::default();
        let share = (memory_bytes * MEMORY_PERCENT / 100) as usize;
        Limits { memory_bytes_max: limits.memory_bytes_max.max(share), ..limits }
    }
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            memory_bytes_max: 160 << 20,
            client_bytes_max: 80 << 20,
            connections_max: 20_000,
            per_address_max: 10_000,
            slow_per_address_max: 256,
            slow_time: Duration::from_secs(3),
            head_bytes_max: 32 * 1024,
            head_time_max: Duration::from_secs(10),
            keep_alive_time_max: Duration::from_secs(75),
            connect_time_max: Duration::from_secs(5),
            response_timeout: Duration::from_secs(50),
            silence_max: Duration::from_secs(5),
            content_idle_max: Duration::from_secs(50),
            tunnel_idle_max: Duration::from_secs(3600),
            unused_time_max: Duration::from_secs(4),
            unused_max: 1024,
            drain_time_max: Duration::from_millis(1500),
            waiting_max: 10_000,
            waiting_time_max: Duration::from_secs(30),
        }
    }
}
