//! The command-line tools: `conduct` manages a cluster, and `bndl` and `shazar` create bundles.

mod archive;
mod backups;
mod bundles;
mod ci;
mod compose;
mod errors;
mod git;
mod instance;
mod job;
mod layers;
mod listing;
mod previews;
mod progress;
mod projects;
mod releases;
mod retry;
mod rollouts;
mod session;
mod shell;
mod sources;
mod temporary;
mod times;
mod upload;
mod wait;

pub mod bndl;
pub mod commands;
pub mod shazar;

pub(crate) use conduct_client::terminal::{
    Exit, Failure, OrFail, Output, Progress, Table, binary_size, decimal_size, format_seconds,
    pluralize, sanitize,
};
