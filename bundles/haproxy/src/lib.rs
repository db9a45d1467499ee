//! The routing table as a configuration of HAProxy 2.6 or later.

pub mod changes;
pub mod config;
pub mod template;
