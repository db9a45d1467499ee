//! Building blocks for helper processes.

pub mod isolation;
pub mod programs;
pub mod seccomp;
pub mod socket;
pub mod tool;
