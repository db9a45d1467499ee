//! In-process tests of cluster behavior, API responses and CLI output, using real nodes, routes and
//! commands.
//!
//! [`harness`] explains what is simulated. Tests that need real instances, the ingress, the
//! daemon's exit status or real time belong in `tests/system`.
#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "test helpers")]

mod access;
mod api;
mod audit;
mod backups;
mod cli;
mod combinations;
mod concurrent_changes;
mod connection_limits;
mod console;
mod diff;
mod endpoints;
mod event_streams;
mod harness;
mod host_access;
mod http_security;
mod jvm_clients;
mod leaving;
mod logs;
mod node_failures;
mod node_keys;
mod observability;
mod oidc;
mod output;
mod pipeline;
mod placement;
mod policies;
mod previews;
mod problems;
mod reboots;
mod recovery;
mod releases;
mod service_locator;
mod state_directory;
mod teams;
mod uploads;
