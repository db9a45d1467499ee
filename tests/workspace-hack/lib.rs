//! Depends on every third-party crate of the workspace, and is a dev-dependency of every package.
//!
//! Cargo resolves features only for the selected packages. Without this crate, `cargo test -p CRATE` would
//! select fewer features than the workspace build and compile most dependencies again.
