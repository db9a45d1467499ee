//! What an operator may choose, and the limits that protect the ingress and its instances.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::time::Duration;

use conduct_tls::TlsFiles;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Settings {
    /// Where the ports of tcp rules are opened.
    pub bind_host: IpAddr,
    /// Needed for [`Sockets::https`](crate::Sockets::https).
    pub tls: Vec<TlsFiles>,
    /// Connections begin with a header of the PROXY protocol; others are refused.
    pub accept_proxy: bool,
    /// Ports whose instances get a header of the PROXY protocol.
    pub send_proxy: BTreeSet<NonZeroU16>,
    /// Passes `X-Forwarded-…` headers of callers on instead of replacing them.
    pub trust_forwarded: bool,
    pub access_log: bool,
    pub limits: Limits,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Connections of callers to all ports together.
    pub connections_max: usize,
    /// Size of a request's head.
    pub head_bytes_max: usize,
    /// From when a connection waits for a request until the request's head is complete.
    pub head_time_max: Duration,
    pub connect_time_max: Duration,
    /// From when a request was sent completely until the head of the response.
    pub answer_time_max: Duration,
    /// An instance that has requests and answers none of them for so long hangs. A rollout counts them
    /// as failed, although their callers may go on waiting.
    pub silence_max: Duration,
    /// For the next piece of content, in either direction.
    pub content_idle_max: Duration,
    /// For the next bytes of a web socket or through a tcp port, in either direction.
    pub tunnel_idle_max: Duration,
    /// How long an unused connection to an instance is kept. Some servers close theirs after five
    /// seconds, so it is less: a request never meets a connection that is being closed.
    pub unused_time_max: Duration,
    /// Unused connections to one instance.
    pub unused_max: usize,
    /// How long an instance that left the routing may take for its last requests before the new
    /// routing is reported as applied.
    pub drain_time_max: Duration,
    /// For requests that are under way when the daemon stops.
    pub shutdown_time_max: Duration,
}

impl Settings {
    pub fn new(bind_host: IpAddr) -> Settings {
        Settings {
            bind_host,
            tls: Vec::new(),
            accept_proxy: false,
            send_proxy: BTreeSet::new(),
            trust_forwarded: false,
            access_log: true,
            limits: Limits::default(),
        }
    }
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            connections_max: 10_000,
            head_bytes_max: 16 * 1024,
            head_time_max: Duration::from_secs(10),
            connect_time_max: Duration::from_secs(5),
            answer_time_max: Duration::from_secs(50),
            silence_max: Duration::from_secs(5),
            content_idle_max: Duration::from_secs(50),
            tunnel_idle_max: Duration::from_secs(3600),
            unused_time_max: Duration::from_secs(4),
            unused_max: 256,
            drain_time_max: Duration::from_millis(1500),
            shutdown_time_max: Duration::from_secs(5),
        }
    }
}
