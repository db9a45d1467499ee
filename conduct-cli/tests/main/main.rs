//! Integration tests that run the CLI binaries against real files and images.
#![cfg(unix)]

mod ci;
mod compose;
mod connections;
mod defaults;
mod fixture;
mod flags;
mod images;
mod inputs;
mod outputs;
mod pipes;
mod shazar;
mod sources;
mod validation;
