//! Real sockets: callers, proxies and instances on 127.0.0.1.

#![expect(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod client;
mod conformance;
mod contents;
mod draining;
mod instance;
mod limits;
mod options;
mod proxy;
mod retry;
#[path = "../../../../core/routing/tests/samples/mod.rs"]
mod samples;
mod smuggling;
mod tls;
mod traffic;
