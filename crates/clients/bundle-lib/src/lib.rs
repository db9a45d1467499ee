//! A library for bundles written in Rust: reads the environment that a node sets, signals the
//! start, and finds services.
//!
//! A bundle is an ordinary program. Environment variables contain its addresses, the other
//! instances of its system, and the address of the service locator.
//!
//! | to | use |
//! |---|---|
//! | get the addresses to listen at, and the other instances | [`Environment::endpoint`], [`Endpoint::others`] |
//! | signal that the program is ready, or exit | [`started_or_exit`], [`started`] |
//! | find a service | [`Locator`] |
//! | wait for the signal to end | [`termination`] |
//! | log with the right severity | [`log::init`] |
//!
//! The same program also runs without a node: if `BUNDLE_ID` is not set, this library sends no
//! requests and returns the fallbacks of the caller.
//!
//! ```
//! use conduct_bundle_lib::{Environment, Locator, Signalled, started};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let environment = Environment::from_pairs([("HOME", "/home/me")]); // no BUNDLE_ID
//! let endpoint = environment.endpoint("web")?;
//! let listen = endpoint.map_or("127.0.0.1:8080".parse()?, |endpoint| endpoint.bind);
//! assert_eq!(listen.to_string(), "127.0.0.1:8080");
//!
//! // … open ports and connections: everything that must work before the first request …
//!
//! assert_eq!(started(&environment).await?, Signalled::Unmanaged);
//!
//! let locator = Locator::new(&environment);
//! let friend = locator.lookup("friend", "http://127.0.0.1:8101").await?;
//! assert_eq!(friend.as_deref(), Some("http://127.0.0.1:8101"));
//! # Ok(())
//! # }
//! ```

mod environment;
mod http;
mod lifecycle;
mod locator;
#[cfg(feature = "log")]
pub mod log;

pub use environment::{Endpoint, Environment, EnvironmentError, Other};
pub use lifecycle::{
    EXIT_NOT_SIGNALLED, SignalError, Signalled, Termination, started, started_or_exit,
    started_within, termination,
};
pub use locator::{Host, Locator, LookupError};
