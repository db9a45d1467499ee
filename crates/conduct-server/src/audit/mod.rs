//! The audit log: who changed what, and who was refused.

pub(crate) mod files;
pub(crate) mod log;
pub(crate) mod routes;
