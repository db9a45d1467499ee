//! Tests of decisions, JSON and messages: real nodes, routes and commands in one process.
#![allow(clippy::unwrap_used, dead_code, reason = "test helpers")]

mod harness;
