//! Volumes and their snapshots.

pub(crate) mod routes;
pub(crate) mod snapshots;
