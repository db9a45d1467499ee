//! Backups of the desired state, and its snapshots on each core node.

pub(crate) mod routes;
pub(crate) mod state_snapshots;
