//! What all features stand on. Nothing here imports a feature.

pub(crate) mod app;
pub(crate) mod caller;
pub(crate) mod clock;
pub(crate) mod cuts;
pub(crate) mod error;
pub(crate) mod feed;
pub(crate) mod first_voter;
pub(crate) mod log;
pub(crate) mod node;
pub(crate) mod node_loop;
pub(crate) mod openapi;
pub(crate) mod peer_access;
pub(crate) mod peer_server;
pub(crate) mod peers;
pub(crate) mod per_bundle;
pub(crate) mod process;
pub(crate) mod records;
pub(crate) mod route;
pub(crate) mod secrets_key;
pub(crate) mod settings;
pub(crate) mod setup;
pub(crate) mod sockets;
pub(crate) mod state_dir;
pub(crate) mod trace;
pub(crate) mod unprivileged;
