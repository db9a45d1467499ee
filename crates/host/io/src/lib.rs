//! Building blocks for asynchronous servers and clients: supervised tasks, listeners and TLS.

pub mod listener;
pub mod tasks;
pub mod tls;
