//! Building blocks for helper processes: the shim, the router, the ingress and the unpacker. Each is the
//! daemon's binary in another mode.
//!
//! - [`process`] starts and stops helpers, and sets their limits.
//! - [`channel`] carries their messages and file descriptors, over the Unix sockets of [`socket`].
//! - [`isolation`] and [`seccomp`] confine them, and instances too.
//! - [`programs`] runs external binaries with a timeout, and [`tool`] runs them confined.
//!
//! Message types and restart policies belong to each helper.

pub mod channel;
pub mod isolation;
pub mod process;
pub mod programs;
pub mod seccomp;
pub mod socket;
pub mod tool;
