//! What an operator may choose, and the limits that protect the ingress and its instances.

use std::num::NonZeroU16;
use std::time::Duration;

use conduct_model::SortedSet;
use serde::{Deserialize, Serialize};

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Settings {
    /// Connections begin with a header of the PROXY protocol; others are refused.
    pub accept_proxy: bool,
    /// Ports whose instances get a header of the PROXY protocol.
    pub send_proxy: SortedSet<NonZeroU16>,
    /// Passes `X-Forwarded-…` headers of callers on instead of replacing them.
    pub trust_forwarded: bool,
    pub access_log: bool,
    /// All nodes have the same one, so it tells whether the machine of an instance answers.
    pub status_port: u16,
    pub limits: Limits,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Limits {
    /// Memory budget of all connections.
    pub memory_bytes_max: usize,
    /// Memory for the buffers of one address. It never gets more than half of the total.
    pub client_bytes_max: usize,
    /// Client connections on all ports. More wait in the kernel if none can be evicted.
    pub connections_max: usize,
    /// Connections of one address. More are rejected.
    pub per_address_max: usize,
    /// Handshakes, heads and uploads of one address that have taken longer than `slow_time`.
    pub slow_per_address_max: usize,
    pub slow_time: Duration,
    /// Size of a request's head.
    pub head_bytes_max: usize,
    /// For a handshake, until the first request, and from the first byte of a head to its end.
    pub head_time_max: Duration,
    /// Between two requests of a connection. Load balancers in front keep theirs for 60 s.
    pub keep_alive_time_max: Duration,
    pub connect_time_max: Duration,
    /// From when a request was sent completely until the head of the response.
    pub answer_time_max: Duration,
    /// An instance that has requests and answers none of them for so long hangs. A rollout counts them
    /// as failed, although their callers may go on waiting.
    pub silence_max: Duration,
    /// For the next piece of content, in either direction.
    pub content_idle_max: Duration,
    /// For the next bytes of a web socket, a call of gRPC or a tcp port, in either direction.
    pub tunnel_idle_max: Duration,
    /// How long an unused connection to an instance is kept. Some servers close theirs after five
    /// seconds, so it is less: a request never meets a connection that is being closed.
    pub unused_time_max: Duration,
    /// Unused connections of one thread to one instance.
    pub unused_max: usize,
    /// How long an instance that left the routing may take for its last requests before the new
    /// routing is reported as applied.
    pub drain_time_max: Duration,
    /// Callers that wait for an instance that is being replaced, and how long each does.
    pub waiting_max: usize,
    pub waiting_time_max: Duration,
}

impl Limits {
    /// The defaults, with a total memory budget that grows with the machine's memory.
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
            answer_time_max: Duration::from_secs(50),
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
