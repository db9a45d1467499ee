//! Tests with a simulated node.

mod locator;
mod node;
mod signal;
