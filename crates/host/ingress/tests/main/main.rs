//! Integration tests that run clients, proxies and instances over real loopback sockets.

#![expect(clippy::unwrap_used, reason = "a panic is how a test fails")]

mod bodies;
mod client;
mod conformance;
mod draining;
mod forward_auth;
mod instance;
mod limits;
mod options;
mod outliers;
mod proxy;
mod retry;
#[path = "../../../../core/routing/tests/samples/mod.rs"]
mod samples;
mod smuggling;
mod tls;
mod traffic;
