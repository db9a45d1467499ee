//! Accepts connections for every server of the daemon, and guards the parsers behind them.
//!
//! A connection to the control API, the status service or the locator passes:
//!
//! 1. [`Listener`], which limits how many connections are served at a time;
//! 2. [`serve_http`], which refuses ambiguous requests before they are parsed, gives up callers
//!    that are too slow, and answers what is under way when the daemon stops.
//!
//! With [`proxy_protocol`], a load balancer in front of the ingress tells who called.

mod accept;
pub mod dns;
mod framing;
mod guard;
mod http;
pub mod proxy_protocol;
mod status_page;

pub use accept::{ConnectionError, Listener, WhenFull, accept, bind};
pub use framing::content_length;
pub use http::{HttpSettings, SlowRequest, serve_http};
pub use status_page::serve_status_page;
