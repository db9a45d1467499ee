//! Bundles: their uploads, their archives on this and other nodes, and their scale.

pub(crate) mod archives;
pub(crate) mod multipart;
pub(crate) mod routes;
pub(crate) mod transfers;
pub(crate) mod uploads;
